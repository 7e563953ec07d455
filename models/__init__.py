"""Descriptions of the models being trained, as sequences of layers."""
