"""The parts of `State` that keep observations: of leaders, other nodes, clocks and replicas that catch up."""
