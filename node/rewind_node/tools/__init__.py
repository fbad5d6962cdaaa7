"""Programs that a serving node never runs: restore, recovery, the dump, local clusters and the jobs of the chart."""
