"""Consumer groups in the core. Begin with `member`, then `claim` for one partition and `deliveries`."""
