"""This node's proposals for the tier map: failures, recoveries, membership. Pure."""
