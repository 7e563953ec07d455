"""How much CPU time and memory the simulator needs."""
