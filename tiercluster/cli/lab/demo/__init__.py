"""`tiercluster demo`: a tier fails over and recovers on a real cluster."""
