"""Prediction intervals for step times, based on the errors of similar runs."""
