"""Fit a profile to the user's training runs (`simulate calibrate --from-run`)."""
