"""Decides which node may serve a slot, and until when. Pure.

A node may answer requests only while it holds a lease. It pings the grantors, and each answer
(a *pong*) may carry a *grant*, which lasts a fraction of a second. The lease needs grants from a
majority of the grantors, so a node that is cut off soon stops serving.

Nodes apply a new map at different times, so a slot's new owner first waits for the *lease handoff*.
A grantor *confirms* a map once no node can still use its grant to serve under an earlier ring. The
handoff ends when half of the grantors have confirmed. Any majority includes one of those, so the
previous owner has stopped before the new one begins.

On a busy host, grants and timeouts are lengthened by the *timeout multiplier*.
"""
