"""Translation between plans and the launch files of training libraries."""
