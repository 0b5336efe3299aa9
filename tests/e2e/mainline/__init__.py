"""A Mainline DHT in the laboratory, for tests/root/mainline.

swarm.py    nodes of libtorrent
liars.py    nodes that lie, and hosts that count what is sent to them
node.mjs    a node of the npm package bittorrent-dht
"""
