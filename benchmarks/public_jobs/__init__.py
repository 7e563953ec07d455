"""Import and calibration, tried on other people's jobs and traces."""
