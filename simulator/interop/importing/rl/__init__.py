"""Import reinforcement-learning jobs of verl, NeMo-RL and TRL."""
