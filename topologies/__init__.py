"""Hardware descriptions: units, devices, links, clusters and calibration profiles.

Start with `hardware.py`, which defines devices, links and clusters. `catalogue.py` looks up their
data sheets in `catalogue/`. A profile (`profile.py`, with the files in `profiles/built_in/`) says
what the hardware achieves; `profiles/kernel_rates/` and `profiles/slowdowns/` supply its measured
rates and fitted slowdowns.

`graphs/` builds and routes networks, `node_files/` reads the topology of a node, and
`cluster_graph.py` joins nodes and network. `units.py`, `toml_section.py`, `text_files.py`,
`csv_reader.py` and `name_matching.py` also serve plans.
"""
