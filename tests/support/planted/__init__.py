"""Mutation tests: bugs planted one at a time in the real code, to prove that the simulator finds them."""
