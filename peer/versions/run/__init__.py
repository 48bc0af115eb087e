"""A script's run among the members' posts: the shell of `peer.core.run`. `peer.learning.run_owner` ends the script.

relay.py    publishes the position and the course of this device's script
guide.py    gives the core the members' posts and the script's reports
waiting.py  tells the loop which sites it needs, and names the missing ones
rejoining.py  gives a restarted trainer the last mixed model
numbers.py  gives a changed script its run
joint.py    saves the roll, and keeps the last model that all sites have trained
result.py   gives the script's last lines a version instead of the last mix
trained.py  names the sites that train other parameters
buffers.py  names the sites with other constant buffers
"""
