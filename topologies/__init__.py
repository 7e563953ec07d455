"""Hardware descriptions: units, devices, links, clusters and calibration profiles."""
