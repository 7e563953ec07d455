"""Arguments of Megatron-LM, and of its descendants, as keys of a plan."""
