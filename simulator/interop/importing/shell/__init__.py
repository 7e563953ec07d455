"""Extract the commands of a shell script without executing anything."""
