"""Physical networks, maps, contact traces, and measured latencies and speeds."""

import json

import pytest

from netsim.churn import registry as churns
from netsim.virtual.run import live_graph
from peer.errors import ConfigError
from topology.families import registry as families
from topology.graph import Graph
from topology.places import places_in

CITIES = [("Paris", 2.35, 48.86), ("London", -0.13, 51.51), ("Lima", -77.04, -12.05)]
NODES = [f'node [ id {n} label "{name}" Longitude {lon} Latitude {lat} ]' for n, (name, lon, lat) in enumerate(CITIES)]
JUNCTIONS = ['node [ id 3 label "None" ]', 'node [ id 4 label "None" ]']  # as in the Topology Zoo
EDGES = [f"edge [ source {a} target {b} ]" for a, b in ((0, 3), (3, 1), (1, 2), (2, 4))]


def on_graph(study, name, text):
    return f'topology.family = {{ name = "file", path = "{study.write(name, text)}" }}\nrounds.total = 12\n'


@pytest.fixture
def cities(study):
    return on_graph(study, "net.gml", "\n".join(["graph [", *NODES, *JUNCTIONS, *EDGES, "]"]))


def at_start(event):
    return f"timeline = [{{ at_s = 0.1, event = {{ {event} }} }}]"


def test_modest_learns_only_the_labels_that_a_path_reaches(study):
    text = on_graph(study, "pairs.txt", "0 1\n2 3\n4 5\n6 7\n8 9\n") + 'recipe = "modest"\n'
    text += 'data = { how = "shards", shards_per_peer = 1 }\ntask = { name = "digits-mlp", hidden = 0 }'
    physical, overlay = (study.run(text, {"topology.network": kind}).totals[-1] for kind in ("auto", "overlay"))
    assert physical.accuracy_min < physical.accuracy_max < 0.4 < overlay.accuracy_mean


def test_modest_resumes_from_its_newest_mean_after_all_peers_crash(study):
    crash = '{ name = "crash", who = { name = "random", share = 1.0 }, for_s = 5.0 }'
    text = f'recipe = "modest"\npeers.count = 4\ntimeline = [{{ at_s = 8.0, event = {crash} }}]\n'
    rows = study.run(text + "stop.time_s = 20.0\nmeasure.every_s = 7.0").totals
    assert min(row.accuracy_mean for row in rows[2:]) > rows[1].accuracy_mean - 0.1 > 0.3


def test_a_transfer_takes_a_detour_and_fails_without_a_path(study):
    text = on_graph(study, "ring.txt", "0 1\n1 2\n2 3\n3 4\n4 0\n") + 'topology.network = "physical"\n'
    world = study.world(text + 'topology.upkeep = "repair"\nlinks.latency_s = { name = "constant", value = 0.1 }')
    world.queue.run(0.0)
    assert world.wire.latency_s(0, 2) == pytest.approx(0.2)
    world.crash([1])
    assert world.wire.latency_s(0, 2) == pytest.approx(0.3)
    arrived = []
    world.wire.transfer(0, 2, 10**9, arrived.append)
    world.queue.run(1.0)
    assert [sent // 10**9 for sent in world.wire.bytes_out] == [1, 0, 0, 1, 1]
    world.wire.transfer(0, 2, 1, arrived.append)
    world.freeze([3])
    world.queue.run(2.0)
    assert arrived == [True, False]
    world.start([1])
    assert world.wire.can_reach(0, 2)


@pytest.mark.parametrize(
    ("event", "hit"),
    [
        ('name = "area-blackout", around = "Paris", radius_km = 300', [0, 3]),
        ('name = "area-blackout", latitude = 48.9, longitude = 2.3, radius_km = 400', [0, 1, 3]),
        ('name = "area-blackout", x = 0.0, y = 0.0, radius = 0.5', [2, 4]),
        ('name = "crash", who = { name = "listed", peers = ["London", 4, "peer-0000"] }', [0, 1, 4]),
    ],
)
def test_an_event_finds_nodes_by_place_and_name(study, cities, event, hit):
    world = study.world(cities + at_start(event))
    world.queue.run(1.0)
    assert world.events[0].peers == hit


@pytest.mark.parametrize(
    ("centre", "words"),
    [
        ('around = "Pariss"', "did you mean 'Paris'"),
        ("latitude = 3", "longitude"),
        ("latitude = 0, longitude = 0", "no peer"),
    ],
)
def test_a_wrong_centre_is_rejected(study, cities, centre, words):
    with pytest.raises(ConfigError, match=words):
        study.specs(cities + at_start(f'name = "area-blackout", radius_km = 50, {centre}'))


def test_latency_follows_the_distance_unless_it_is_set(study, cities):
    assert study.world(cities).wire.latency_s(0, 1) == pytest.approx(0.001 + 344 * 7.5e-6, rel=0.01)
    assert study.world(cities + 'links.latency_s = { name = "constant", value = 0.5 }').wire.latency_s(0, 1) == 0.5


def test_a_network_across_the_date_line_stays_together():
    longitudes = {"west": 170, "middle": 179, "east": -172}
    places = places_in(Graph.from_edges(longitudes, []), {n: {"lon": lon, "lat": 0} for n, lon in longitudes.items()})
    assert [places.on_map[node][0] for node in longitudes] == [0.0, 0.5, 1.0]


def test_a_latency_matrix_is_matched_by_name_and_its_gaps_are_drawn(study):
    study.write("pings.csv", ",c,b,a\nc,0,NA,100\nb,-1,0,\na,300,40,0\n")
    links = 'links = { latency_matrix = "pings.csv", latency_s = { name = "constant", value = 7.0 } }'
    wire = study.world(on_graph(study, "net.txt", "a b\nb c\n") + links).wire
    assert [wire.latency_s(*pair) for pair in ((0, 1), (0, 2), (1, 2))] == pytest.approx([0.02, 0.1, 7.0])
    with pytest.raises(ConfigError, match="no row for the node 'd'"):
        study.specs(on_graph(study, "other.txt", "a b\nb d\n") + links)


def test_devices_get_the_speeds_of_a_table_or_of_flash(study, cities):
    study.write("speeds.csv", "Node;speed;up_bytes_s\nLima;0,5;\n1;2;1000\n")
    peers = study.world(cities + 'peers.speeds = "speeds.csv"').population
    assert (peers.speed[1:3], peers.up_bytes_s[1:3]) == ([2.0, 0.5], [1000.0, float("inf")])
    study.write("flash.json", json.dumps({"a": {"up_u": 1, "down_u": 4}, "b": {"up_u": 2, "down_u": 4}}))
    assert study.world(cities + 'peers.speeds = "flash.json"').population.up_bytes_s[:3] == [1024, 2048, 1024]


def test_a_phone_of_flash_is_online_while_it_is_idle_on_wifi(study):
    states = ["wifi", "screen_lock", "battery_charged_on", "80.0%", "4G", "WIFI", "screen_unlock"]
    messages = "".join(f"2020-01-31 08:0{minute}:00\t{state}\n" for minute, state in enumerate(states))
    file = study.write("states.json", json.dumps({"0": {"messages": messages}}))
    trace = churns.build("trace", {"file": file, "layout": "flash"})
    assert list(trace.presence("0", 0, seed=1, until_s=999)) == [(0, 120), (180, 240)]


def test_a_meshviewer_map_gives_its_online_routers(study):
    nodes = [{"node_id": name, "hostname": f"roof-{name}", "is_online": name != "c", "location": {}} for name in "abcd"]
    nodes[0]["location"] = {"latitude": 53.1, "longitude": 8.8}
    links = [{"source": "a", "target": other} for other in "bcx"]
    text = on_graph(study, "meshviewer.json", json.dumps({"nodes": nodes, "links": links}))
    run = study.run(text, {"recipe": "a2cid2", "rounds.total": 1})
    assert [peer.label for peer in run.record.peers] == ["roof-a", "roof-b", "roof-d"]
    assert run.totals[-1].num_components == 2


@pytest.mark.parametrize("heading", ["", "t i j\n"])
def test_the_edges_of_a_contact_trace_come_and_go(study, heading):
    world = study.world(on_graph(study, "ward.dat", heading + "100 7 8\n120 8 7\n160 8 9\n"), {"rounds.total": 9999})
    found = []
    for at_s in (10.0, 30.0, 50.0, 70.0, 90.0):
        world.queue.run(at_s)
        found.append(sorted(world.wire.links[1]))
    assert found == [[0], [0], [], [2], []]


def test_an_edge_list_with_whole_weights_is_no_contact_trace(study):
    path = study.write("weighted.txt", "1 2 3\n1 3 2\n2 3 4\n2 4 1\n3 4 2\n4 5 3\n")
    assert not families.build("file", {"path": path}).contacts


def test_the_graph_follows_peers_that_move(study):
    text = 'peers.count = 8\ntopology.family = { name = "geometric", radius = 0.4 }\nmobility.fastest_per_s = 0.1'
    world = study.world(text)
    world.queue.run(5.5)
    in_range = families.build("geometric", {"radius": 0.4}).build_at(world.population.positions)
    assert live_graph(world) == in_range != world.directory.whole
    world.crash(world.everybody())
    world.play()
    assert world.stop_reason == "nothing left to happen"
