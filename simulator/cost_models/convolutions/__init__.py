"""Algorithm selection and time estimates for convolutions."""
