"""Plans of the simulator for the planted bugs that few seeds show."""
