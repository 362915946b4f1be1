"""What a node and a cluster say about themselves: health, the dashboard and metrics. Pure.

A *finding* is one health problem, with advice for the operator. A *machine* is a host with all the
members that run on it: the shards of one node, or several nodes. A member is *silent* if it was
asked for its status and has not answered, and *unasked* if it was skipped this time.
"""
