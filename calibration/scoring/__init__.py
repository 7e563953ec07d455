"""Score predictions against measurements, per row and per file."""
