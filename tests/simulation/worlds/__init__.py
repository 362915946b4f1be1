"""What happens in a simulated world: its plan, clients, operators and faults."""
