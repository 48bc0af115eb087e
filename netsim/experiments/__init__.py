"""The commands `sim`, `sweep` and `report`, which run many scenarios and compare them.

Read `campaign.py` first.
"""
