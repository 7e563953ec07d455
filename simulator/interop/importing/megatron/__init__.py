"""Import the arguments of Megatron-LM and its forks as plan keys."""
