"""The chaos harness: seeded faults in real processes, networks, disks, clocks and clients, and the final checks."""
