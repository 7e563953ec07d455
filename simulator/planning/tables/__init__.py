"""What a plan may say: its tables as records, a file each."""
