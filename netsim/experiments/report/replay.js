// Draws the data of replay.py. Names reach the page only as text.
(() => {
  const root = document.getElementById("replay");
  const find = (selector) => root.querySelector(selector);
  const { colours, runs } = JSON.parse(find("script[type='application/json']").textContent);
  const [select, button, slider, graph, chart] = ["select", "button", "input", ".graph", ".curves"].map(find);
  const FRAME_MS = 200;
  const BOX = { left: 44, right: 548, top: 44, bottom: 322 };
  const STATES = { o: "online", x: "offline", i: "outside the largest component", a: "attacks" };
  const LINES = {
    mean: { stroke: "var(--all)", "stroke-width": 2.5 },
    "worst peer": { stroke: "var(--all)", "stroke-width": 1.2, "stroke-dasharray": "1 3" },
    twin: { stroke: "var(--ink)", "stroke-width": 1.2, "stroke-dasharray": "5 3" },
  };
  let run, low, high, cursor, labels, timer, pointed;

  function add(parent, tag, attributes, text) {
    const element = document.createElementNS(parent.namespaceURI, tag);
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    if (text !== undefined) element.textContent = text;
    return parent.appendChild(element);
  }

  const percent = (value) => (value === null ? "-" : `${value.toFixed(1)} %`);
  const xOf = (time) => BOX.left + ((BOX.right - BOX.left) * time) / (run.times.at(-1) || 1);
  const shareOf = (value) => Math.min(1, Math.max(0, (value - low) / (high - low)));
  const yOf = (value) => BOX.bottom - (BOX.bottom - BOX.top) * shareOf(value);

  function colourOf(value) {
    const place = shareOf(value) * (colours.length - 1);
    const first = Math.min(Math.floor(place), colours.length - 2);
    return `color-mix(in srgb, ${colours[first]}, ${colours[first + 1]} ${100 * (place - first)}%)`;
  }

  function drawAxes() {
    for (let value = low; value <= high; value += (high - low) / 5) {
      add(chart, "path", { d: `M${BOX.left} ${yOf(value)}H${BOX.right}`, stroke: "var(--line)" });
      add(chart, "text", { x: BOX.left - 6, y: yOf(value) + 4, "text-anchor": "end" }, `${value} %`);
    }
    const end = run.times.at(-1) || 1;
    const power = 10 ** Math.floor(Math.log10(end / 2));
    const step = [1, 2, 5].map((factor) => factor * power).find((size) => end / size <= 8);
    for (let time = 0; time <= end; time += step) {
      const place = { x: xOf(time), y: BOX.bottom + 20, "text-anchor": time + step > end ? "end" : "middle" };
      add(chart, "text", place, `${+time.toPrecision(6)} ${run.unit}`);
    }
  }

  function drawChart() {
    chart.replaceChildren();
    for (const { at, end } of run.events) {
      const width = Math.max(1.5, xOf(end ?? at) - xOf(at));
      const shape = { x: xOf(at), y: BOX.top, width, height: BOX.bottom - BOX.top };
      add(chart, "rect", { ...shape, fill: "#e69f00", opacity: end === null ? 0.8 : 0.18 });
    }
    drawAxes();
    labels = Object.entries(run.curves).map(([name, values], place) => {
      const begins = (frame) => !frame || values[frame - 1] === null;
      const points = values.map((value, frame) =>
        value === null ? "" : `${begins(frame) ? "M" : "L"}${xOf(run.times[frame])} ${yOf(value)}`,
      );
      const x = BOX.left + 170 * place;
      add(chart, "path", { d: `M${x} 16h20${points.join("")}`, fill: "none", ...LINES[name] });
      return [add(chart, "text", { x: x + 26, y: 20 }), name];
    });
    cursor = add(chart, "line", { class: "cursor", y1: BOX.top, y2: BOX.bottom, stroke: "var(--ink)" });
  }

  function edgesAt(frame) {
    const edges = new Set();
    for (const edge of run.edges.slice(0, frame + 1).flat()) {
      if (!edges.delete(edge)) edges.add(edge);
    }
    return [...edges];
  }

  function drawPeer(peer, frame) {
    const [x, y] = run.points[peer];
    const r = Math.min(26, 190 / Math.sqrt(run.points.length));
    const state = run.states[frame][peer];
    const accuracy = run.accuracy[frame][peer];
    const group = add(graph, "g", { "data-peer": peer, "data-state": state, "pointer-events": "bounding-box" });
    if (state === "x") {
      const d = `M${x - 0.6 * r} ${y - 0.6 * r}l${1.2 * r} ${1.2 * r}m0 ${-1.2 * r}l${-1.2 * r} ${1.2 * r}`;
      add(group, "path", { d, stroke: "var(--soft)", "stroke-width": r / 4 });
    } else if (state === "a") {
      add(group, "rect", { x: x - r, y: y - r, width: 2 * r, height: 2 * r, fill: "#c2255c" });
    } else {
      const style = `fill: ${accuracy === null ? "var(--sheet)" : colourOf(accuracy)}`;
      add(group, "circle", { cx: x, cy: y, r, style, stroke: "var(--soft)", "stroke-width": r / 12 });
    }
    if (state === "i") {
      add(group, "circle", { cx: x, cy: y, r: 1.45 * r, fill: "none", stroke: "var(--ink)", "stroke-width": r / 6 });
    }
  }

  function describePeer() {
    if (pointed === undefined) return;
    const frame = +slider.value;
    const accuracy = run.accuracy[frame][pointed];
    const measured = accuracy === null ? "" : `, accuracy ${percent(accuracy)}`;
    find(".peer").textContent = `${run.names[pointed]}: ${STATES[run.states[frame][pointed]]}${measured}`;
  }

  function show() {
    const frame = +slider.value;
    const time = run.times[frame];
    const count = run.points.length;
    const edges = edgesAt(frame);
    const d = edges.map((edge) => `M${run.points[Math.floor(edge / count)]}L${run.points[edge % count]}`).join("");
    graph.replaceChildren();
    add(graph, "path", { class: "edges", d, opacity: edges.length > 800 ? 0.25 : 0.55, "stroke-width": 1.6 });
    run.points.forEach((_, peer) => drawPeer(peer, frame));
    for (const end of ["x1", "x2"]) cursor.setAttribute(end, xOf(time));
    for (const [label, name] of labels) label.textContent = `${name} ${percent(run.curves[name][frame])}`;
    const active = run.events.filter(({ at, end }) => at <= time && time < (end ?? Infinity)).map(({ name }) => name);
    const facts = [`${+time.toPrecision(3)} ${run.unit}`, `${run.online[frame]} of ${run.peers} online`];
    find("output").textContent = [...facts, ...new Set(active)].join(", ");
    describePeer();
  }

  function choose() {
    const time = run?.times[+slider.value] ?? 0;
    run = runs[select.selectedIndex];
    pointed = undefined;
    const known = Object.values(run.curves).flat().filter((value) => value !== null);
    low = Math.max(-100, 10 * Math.floor(Math.min(0, ...known) / 10));
    high = 10 * Math.ceil(Math.max(100, ...known) / 10);
    find(".range").textContent = `accuracy from ${low} to ${high} %`;
    slider.max = run.times.length - 1;
    slider.value = Math.max(0, run.times.findLastIndex((other) => other <= time));
    drawChart();
    show();
  }

  function pause() {
    clearInterval(timer);
    timer = undefined;
    button.textContent = "Play";
  }

  function play() {
    if (slider.value === slider.max) slider.value = 0;
    button.textContent = "Pause";
    timer = setInterval(() => {
      slider.stepUp();
      show();
      if (slider.value === slider.max) pause();
    }, FRAME_MS);
    show();
  }

  select.append(...runs.map(({ label }) => new Option(label)));
  select.hidden = runs.length === 1;
  find(".scale").style.background = `linear-gradient(to right, ${colours.join(", ")})`;
  select.addEventListener("change", choose);
  slider.addEventListener("input", show);
  button.addEventListener("click", () => (timer === undefined ? play() : pause()));
  graph.addEventListener("pointerover", (event) => {
    pointed = event.target.closest("g")?.dataset.peer ?? pointed;
    describePeer();
  });
  choose();
})();
