"""Who may do what: credentials and their rights, the check of each request, and the audit log.

A *credential* is a key pair with a role: client, node or operator. The clients that share a
credential form an *application*, whose *rights* say which namespaces it may read and write. Nodes,
operators, and all clients of a cluster without credentials count as the application TRUSTED.
"""
