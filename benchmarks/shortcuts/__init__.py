"""What the simulator's approximations and the search's heuristics lose."""
