"""Time estimates for the kernels and messages of each op on a cluster."""
