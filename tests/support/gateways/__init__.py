"""Running gateways, and the programs on their other side."""
