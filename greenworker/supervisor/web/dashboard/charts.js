// Charts.

const MIN_SPAN = 60; // seconds that a chart shows at least
const WIDTH = 1000; // in SVG units; CSS stretches the drawing
const HEIGHT = 100;
const STEP = 1 / 60; // of a chart's width, for an arrow key

const canvas = (...paths) => draw("svg", {viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none"}, ...paths);
const depthAt = ({waiting, depths}, name) => waiting == null ? waiting : Object.hasOwn(depths, name) ? depths[name] : 0;

/** Return the times at the left and right edges of the charts. */
const edges = points => [Math.min(points[0].from ?? points[0].time, points.at(-1).time - MIN_SPAN), points.at(-1).time];

/** Return the SVG paths of a line through each point's `value`, and of the area below. Unknown values leave gaps. */
function trace(points, value, highest) {
  const [start, end] = edges(points);
  const x = time => WIDTH * (time - start) / (end - start);
  const runs = [[]];
  for (const point of points) {
    const isSkipped = point.skipsDepths && value(point) === undefined; // the line goes on to the next measurement
    if ((value(point) == null && !isSkipped) || point.late) runs.push([]);
    const previous = runs.at(-1).at(-1);
    // A straight line to this point would begin to rise before the deploy that is the cause.
    if (previous && point.deploy) runs.at(-1).push([Math.ceil(x(point.deploy)), previous[1]]);
    const place = [Math.ceil(x(point.time)), HEIGHT * (1 - value(point) / highest)];
    if (value(point) != null) runs.at(-1).push(place.map(Math.round));
  }
  const paths = finish => runs.filter(run => run.length).map(run => `M${run.join("L")}${finish(run)}`).join("");
  return [paths(() => "h0"), paths(run => `V${HEIGHT}H${run[0][0]}Z`)]; // h0: a dot, if the point is alone
}

/** Draw a queue's depth over time in a cell. */
function drawTrend(cell, {name}) {
  const {points} = overviewCharts;
  const highest = Math.max(0, ...points.map(point => depthAt(point, name) ?? 0));
  if (!highest) return cell.replaceChildren();
  const [line, area] = trace(points, point => depthAt(point, name), Math.max(highest, 10));
  cell.replaceChildren(canvas(draw("path", {d: area, class: "area"}), draw("path", {d: line})));
}

/** A line chart. `lines` has a [field of a point, label] pair for each line. */
class Chart {
  constructor(group, title, lines, show, lowest) {
    Object.assign(this, {group, title, lines, show, lowest}); // `lowest` is the least that the y axis covers
    this.texts = lines.map(([name]) => make("span", {className: name}));
    this.paths = lines.map(([name]) => draw("path", {class: name}));
    this.area = draw("path", {class: "area"});
    this.pointer = draw("path", {class: "pointer"});
    this.starts = draw("path", {class: "starts"});
    this.when = make("small");
    [this.y, this.x] = ["y", "x"].map(axis => make("div", {className: `axis ${axis}`}));
    const grid = draw("path", {class: "grid", d: [0, HEIGHT / 2, HEIGHT].map(y => `M0 ${y}H${WIDTH}`).join("")});
    const drawing = canvas(grid, this.starts, this.area, ...this.paths.toReversed(), this.pointer);
    this.plot = make("div", {className: "plot", role: "img", tabIndex: 0}, this.y, drawing, this.x);
    drawing.onpointermove = ({clientX}) =>
      group.pointAt((clientX - drawing.getBoundingClientRect().left) / drawing.clientWidth);
    drawing.onpointerleave = this.plot.onblur = () => group.pointAt(null);
    this.plot.onkeydown = ({key}) => {
      const step = {ArrowLeft: -STEP, ArrowRight: STEP}[key];
      if (step) group.pointAt(Math.min(1, Math.max(0, (group.pointed ?? 1) + step)));
    };
    const caption = make("figcaption", {}, make("h2", {}, title), ...this.texts, this.when);
    group.element.append(make("figure", {}, caption, this.plot));
  }

  /** `at` is the point whose numbers are shown. */
  draw(start, end, at) {
    const {points, pointed, starts} = this.group;
    const upright = time => `M${WIDTH * Math.min(1, Math.max(0, (time - start) / (end - start)))} 0V${HEIGHT}`;
    const values = points.flatMap(point => this.lines.map(([name]) => point[name] ?? 0));
    const highest = roundUp(Math.max(this.lowest, ...values));
    this.lines.forEach(([name, word], index) => {
      const [line, area] = trace(points, point => point[name], highest);
      this.paths[index].setAttribute("d", line);
      if (!index) this.area.setAttribute("d", area);
      const text = name.startsWith("wait_") ? wait(at[name], at) : this.show(at[name]);
      setText(this.texts[index], `${word} ${text || "–"}`);
    });
    const label = (axis, texts) => axis.replaceChildren(...texts.map(text => make("span", {}, text)));
    // In whole minutes, the evenly spaced 100 s and 200 s would read "2 min" and "3 min".
    const tick = value => this.show === duration && value >= 100 && value < 1000 ? `${value} s` : this.show(value);
    label(this.y, ["0", tick(highest / 2), tick(highest)]);
    const digits = end - start < 5 * 60 ? 8 : 5; // with or without seconds
    label(this.x, [0, .5, 1].map(share => clock(start + share * (end - start)).slice(0, digits)));
    this.pointer.setAttribute("d", pointed === null ? "" : upright(at.time));
    this.starts.setAttribute("d", starts.map(({time}) => upright(time)).join(""));
    const started = starts.filter(({time}) => time >= at.from && time < at.time).map(({node}) => node);
    const who = started.length > 1 ? counted(started.length, "process", "processes") : started[0];
    setText(this.when, pointed === null ? "" : `at ${day(at.time * 1000)}${who ? `, ${who} started` : ""}`);
    const texts = this.texts.map(text => text.textContent).join(", ");
    const scale = `below ${this.show(highest)} for ${duration(end - start)}`;
    this.plot.ariaLabel = `${this.title} at ${clock(at.time)}: ${texts}; ${scale}`;
  }
}

/** Charts of the same points, with one cursor. Each of `charts` has the other arguments of a Chart. */
class Charts {
  points = []; // oldest first
  starts = []; // of workers, which are marked
  pointed = null; // the cursor's position, from 0 (left) to 1

  constructor(id, charts) {
    this.element = find(id);
    this.charts = charts.map(each => new Chart(this, ...each));
  }

  pointAt(share) {
    this.pointed = share;
    this.draw();
  }

  draw() {
    if (!this.points.length) return;
    const [start, end] = edges(this.points);
    const time = start + (this.pointed ?? 1) * (end - start);
    const distance = point => Math.abs(point.time - time);
    const at = this.points.reduce((best, point) => distance(point) <= distance(best) ? point : best);
    for (const chart of this.charts) chart.draw(start, end, at);
  }
}

const overviewCharts = new Charts("charts", [
  ["Tasks waiting on the broker", [["waiting", "waiting"]], count, 10],
  ["Runs on this worker", [["ended", "all"], ["failed", "failed"], ["retried", "retried"]], rate, 1],
  ["Times of these runs (p95)", [["run_p95", "run"], ["wait_p95", "wait"]], duration, .01],
]);

/** Round up to 1, 2 or 5 times a power of ten, so that the scale rarely changes. */
function roundUp(number) {
  const unit = 10 ** Math.floor(Math.log10(number));
  return [1, 2, 5, 10].map(step => step * unit).find(step => step >= number);
}

/** Fetch the history if a new point is due. */
async function showHistory(time) {
  const span = find("span").value;
  const {points} = overviewCharts;
  if (points.span === span && time < points.at(-1)?.time + points.interval) return;
  const {interval, points: all} = await request(`history?${query({span})}`);
  const lastMeasured = all.findLastIndex(point => !point.is_repeated);
  overviewCharts.points = all.map((point, index) => {
    const seconds = index ? point.time - all[index - 1].time : interval;
    const rates = ["ended", "failed", "retried"].map(name => [name, point[name] / seconds]);
    // Without a client the queues are measured rarely. Repeating the old depths would hide a backlog's beginning.
    const skipsDepths = point.is_repeated && index < lastMeasured;
    const waiting = skipsDepths ? undefined : point.waiting;
    return {...point, ...Object.fromEntries(rates), waiting, skipsDepths, late: seconds > 3 * interval};
  });
  Object.assign(overviewCharts.points, {interval, span});
  overviewCharts.draw();
}
