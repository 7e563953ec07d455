"""Load a plan's profile, with a fit that suits this release."""

from __future__ import annotations

from importlib import import_module

from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import load_profile


def load_current_profile(name: str) -> Profile:
    """Load a profile, and refit it in memory if another release fitted it or it was edited.

    Raises:
        UnknownProfileError: The profile does not exist or is invalid.
    """
    profile = load_profile(name)
    if profile.calibration is None:
        return profile
    # A fit predicts the runs. That is a higher layer, so it is loaded by name.
    outdated_fit = import_module("rehearsal.simulator.prediction.outdated_fit")
    refitted: Profile | None = outdated_fit.refit_if_outdated(name, profile.calibration).profile
    return refitted or profile
