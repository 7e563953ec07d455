"""Lower one layer to its kernels, saved activations and collectives."""
