"""The one judgement of health: from what the nodes say about themselves to findings."""
