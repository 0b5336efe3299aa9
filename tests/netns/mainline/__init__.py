"""A Mainline DHT in the laboratory, for test_mainline.py.

swarm.py    nodes of libtorrent
liars.py    malicious nodes, and victim hosts that record the packets they receive
node.mjs    a node of the npm package bittorrent-dht
"""
