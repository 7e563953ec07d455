"""Measure real runs, fit calibration profiles and score predictions against measurements."""

if __name__ == "calibration":  # imported by its old top-level name
    from rehearsal.old_names import stand_in

    stand_in(__name__)
