"""Plans from the launch scripts, configs and logs of training libraries."""
