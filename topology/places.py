"""The places of a graph file's nodes: on the globe or in a plane, and on the map, which is the unit square."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean, median
from typing import Any, NamedTuple

from topology.graph import Graph

Point = tuple[float, float]  # (x, y), or (longitude, latitude) in degrees
Attributes = Mapping[str, Any]

EARTH_RADIUS_KM = 6371.0
DEGREE_KEYS = (("longitude", "latitude"), ("lon", "lat"), ("lng", "lat"), ("long", "lat"))
PLANE_KEYS = (("x", "y"),)
NESTED_KEYS = ("location", "graphics", "viz", "position", "pos")  # of meshviewer, GML, GEXF and networkx


class Places(NamedTuple):
    """The places of all nodes. `degrees` is empty for a plane. `guessed` are the nodes without coordinates."""

    on_map: Mapping[str, Point] = {}
    degrees: Mapping[str, Point] = {}
    guessed: Sequence[str] = ()


def distance_km(one: Point, other: Point) -> float:
    """Return the great-circle distance of two points in degrees, by the haversine formula."""
    lon_a, lat_a, lon_b, lat_b = map(math.radians, (*one, *other))
    across = math.cos(lat_a) * math.cos(lat_b) * math.sin((lon_b - lon_a) / 2) ** 2
    haversine = math.sin((lat_b - lat_a) / 2) ** 2 + across
    return 2 * EARTH_RADIUS_KM * math.asin(min(1.0, math.sqrt(haversine)))


def places_in(graph: Graph[str], attributes: Mapping[str, Attributes]) -> Places:
    """Return the places that the attributes of the nodes give. A node without one is amid its neighbours."""
    found = _points(attributes, DEGREE_KEYS)
    known = {node: (lon, lat) for node, (lon, lat) in found.items() if abs(lat) <= 90 and abs(lon) <= 360}
    if known:
        degrees = _completed(graph, _unwrapped(known))
        shrink = math.cos(math.radians(median(lat for _, lat in known.values())))
        on_map = _fitted({node: (shrink * lon, lat) for node, (lon, lat) in degrees.items()})
        return Places(on_map, degrees, sorted(degrees.keys() - known.keys()))
    known = _points(attributes, PLANE_KEYS)
    if len(set(known.values())) < 2:
        return Places()
    plane = _completed(graph, known)
    is_on_map = all(0 <= value <= 1 for point in plane.values() for value in point)
    return Places(plane if is_on_map else _fitted(plane), {}, sorted(plane.keys() - known.keys()))


def _points(attributes: Mapping[str, Attributes], keys: Sequence[tuple[str, str]]) -> dict[str, Point]:
    return {node: point for node, own in attributes.items() if (point := _point(own, keys))}


def _point(attributes: object, keys: Sequence[tuple[str, str]]) -> Point | None:
    if isinstance(attributes, list | tuple):
        attributes = dict(zip("xy", attributes, strict=False))
    if not isinstance(attributes, Mapping):
        return None
    table = {str(key).lower(): value for key, value in attributes.items()}
    for x, y in keys:
        try:
            point = float(table[x]), float(table[y])
        except KeyError, TypeError, ValueError:
            continue
        if all(map(math.isfinite, point)):
            return point
    return next(filter(None, (_point(table.get(key), keys) for key in NESTED_KEYS)), None)


def _unwrapped(degrees: Mapping[str, Point]) -> dict[str, Point]:
    """Cut the globe at the widest gap between nodes, so that a network across the date line stays together."""
    longitudes = sorted({lon for lon, _ in degrees.values()})
    gaps = {lon: (lon - longitudes[place - 1]) % 360 for place, lon in enumerate(longitudes)}
    west = max(gaps, key=gaps.__getitem__)
    return {node: (lon + 360 * (lon < west), lat) for node, (lon, lat) in degrees.items()}


def _completed(graph: Graph[str], known: Mapping[str, Point]) -> dict[str, Point]:
    """Add the other nodes, nearest first. A component without any coordinates is in the middle of all nodes."""
    points = dict(known)
    added = dict(known)
    while added:
        border = {other for node in added for other in graph.neighbours(node) if other not in points}
        added = {node: _mean([points[one] for one in graph.neighbours(node) if one in points]) for node in border}
        points |= added
    middle = _mean(list(known.values()))
    return {node: points.get(node, middle) for node in graph.nodes}


def _mean(points: Sequence[Point]) -> Point:
    return fmean(x for x, _ in points), fmean(y for _, y in points)


def _fitted(points: Mapping[str, Point]) -> dict[str, Point]:
    """Centre the points in the unit square, with the same scale on both axes."""
    xs, ys = zip(*points.values(), strict=True)
    side = max(max(xs) - min(xs), max(ys) - min(ys)) or 1.0
    mid_x, mid_y = (min(xs) + max(xs)) / 2, (min(ys) + max(ys)) / 2
    return {node: (0.5 + (x - mid_x) / side, 0.5 + (y - mid_y) / side) for node, (x, y) in points.items()}
