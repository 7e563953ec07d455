"""Published and local measurements: scoring, profile fitting and real runs."""

if __name__ == "calibration":  # imported by its old top-level name
    from rehearsal.old_names import stand_in

    stand_in(__name__)
