"""The network model, compared with SimGrid's."""
