"""Who may do what: credentials and their rights, the check of each request, and the audit log."""
