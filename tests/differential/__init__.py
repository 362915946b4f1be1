"""Random commands for Redis 7.0 and for our port, whose answers and keys must be the same.

seed --`cases`, from `commands` and `lua`--> a case --`play`, at each--> two records --`compare`
"""
