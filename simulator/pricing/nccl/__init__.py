"""A model of how NCCL selects the algorithm and protocol of a collective."""
