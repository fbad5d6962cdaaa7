"""Where replicas should be, thought ahead: what the controller plans, and what operators ask for and are told."""
