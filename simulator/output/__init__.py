"""Presentation of a prediction: text reports, plots and the HTML page."""
