"""Placement planning: the controller's decisions, operators' commands, and forecasts of their effects.

The controller is the leader of partition 0, the metadata log. It decides which nodes hold each partition's replicas.
Everything here is a pure function of a `layout.Situation`; start reading at `planner`.
"""
