"""Names of the components of a step, for sentences."""

COMPONENT_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "exposed communication",
    "bubble_s": "the pipeline bubble",
    "synchronization_s": "waiting for other ranks",
    "host_s": "waiting for the host",
    "cpu_optimizer_s": "the CPU optimizer step",
    "host_copies_s": "copies to and from the host",
    "other_s": "other",
}
