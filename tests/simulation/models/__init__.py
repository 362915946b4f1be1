"""Stand-ins for the clock, network, disks, consensus and threads around the real cores."""
