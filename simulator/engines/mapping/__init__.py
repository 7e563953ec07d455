"""Map a workload's messages onto the devices and links of a network topology."""
