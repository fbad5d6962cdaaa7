"""Placement planning: the controller's decisions, operators' commands, and forecasts of their effects."""
