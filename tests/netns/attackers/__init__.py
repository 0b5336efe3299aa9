"""Malicious peers for real daemons, with many addresses, any answers, and floods.

internet.py  the attacked daemons at public addresses, and measurements of honest clients
peers.py     connections from any address, and nodes with any answers
stores.py    records that malicious peers store and read
swarm.py     many ids in one subnet that store nothing
floods.py    attacks during regular use of the network
"""
