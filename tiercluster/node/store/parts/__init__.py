"""Stores parts, the files of large values: their space, transfers, replication and removal.

A large value has a unique *id*, and its parts never change. The writer first uploads the parts, and
then stores the manifest under the key. Until then, the writer's *upload lease* keeps the parts from
being collected as garbage.

A part's bytes travel either inside requests and answers (a *relay*), or over a direct TCP
connection to the cold process (a *channel*). A *ticket* authorizes one transfer over a channel.
"""
