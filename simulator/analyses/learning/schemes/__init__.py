"""What each scheme does to parameters when something happens in its run."""
