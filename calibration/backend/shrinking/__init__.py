"""`simulate validate --shrink`: reduce a plan to fit the local hardware."""
