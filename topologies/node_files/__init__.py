"""Parsers for the node topology files that NVIDIA's tools write."""
