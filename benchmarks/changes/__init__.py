"""Whether a change alters answers, and whether the tests would notice."""
