"""Check the max-min fair network model against real TCP flows on an emulated network.

Start with `__main__.py`. `flow_prediction.py` predicts the completion times, and `traffic.py`
measures them with one `agent.py` per host.
"""
