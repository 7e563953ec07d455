"""Descriptions of the models being trained, as sequences of layers."""

from rehearsal.old_names import redirect_submodules

redirect_submodules(__name__)
