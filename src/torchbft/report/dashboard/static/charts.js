// The line charts. They share a cursor, and dragging over one selects a range of rounds.
const HEIGHT = 180;

export const colour = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`);
const short = (value) => String(Number(value.toPrecision(3)));
const percent = (value) => `${short(100 * value)} %`;

export function seconds(value) {
  if (value >= 172800) return `${short(value / 86400)} days`;
  if (value >= 7200) return `${short(value / 3600)} h`;
  if (value >= 120) return `${short(value / 60)} min`;
  if (value && value < 0.001) return `${Math.round(1e6 * value)} µs`;
  return value && value < 1 ? `${short(1000 * value)} ms` : `${short(value)} s`;
}

function bytes(value) {
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(value || 1) / 10)));
  return `${short(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

// Per chart: its format, and each series' key in the server's reply, label and colour.
const CHARTS = {
  loss: [short, [["loss", "eval loss", "c0"], ["train_loss", "train loss", "c5"], ["accuracy", "accuracy", "c2"]]],
  latency: [seconds, [["train", "train", "c0"], ["wait", "wait", "c4"], ["judging", "judging", "c2"], ["consensus", "consensus", "c1"]]],
  traffic: [bytes, [["sent_payload", "updates sent", "c0"], ["sent_control", "control", "c1"]]],
};
// In reinforcement learning, the reward takes the place of the losses.
const REWARD_CHARTS = { ...CHARTS, loss: [short, [["reward", "eval reward", "c0"], ["accuracy", "accuracy", "c2"]]] };
const steps = (base, factors, powers) => powers.flatMap((p) => factors.map((f) => f * base ** p));
const ROUND_STEPS = steps(10, [1, 2, 5], [...Array(13).keys()]);
const BYTE_STEPS = steps(1024, [1, 2, 5, 10, 20, 50, 100, 200, 512], [0, 1, 2, 3, 4]);
const SIDE_SCALES = { accuracy: "share", metric: "metric" };
const plots = new Map();

function axis(format, more) {
  return {
    stroke: colour("soft"),
    font: "11px system-ui, sans-serif",
    grid: { stroke: colour("grid"), width: 1 },
    ticks: { show: false },
    values: (_, ticks) => ticks.map(format),
    size: 54,
    ...more,
  };
}

// Without a cursor, the legend shows the newest value.
const legendValue = (format) => (plot, value, series, index) => {
  const shown = index == null ? plot.data[series].findLast((each) => each != null) : value;
  return shown == null ? "–" : format(shown);
};

// The range of the values, without a minority that would flatten all the others. As in chart.py.
const OUTLIER_GAP = 20;
function usualRange(plot) {
  const columns = plot.data.filter((_, index) => plot.series[index].scale === "y");
  const values = columns.flat().filter((value) => value != null).sort((a, b) => a - b);
  if (!values.length) return [1, 1];
  const centre = values[(values.length - 1) >> 1];
  const distance = (value) => Math.abs(value - centre);
  values.sort((a, b) => distance(a) - distance(b));
  let count = (values.length >> 1) + 1;
  for (; count < values.length; count++) {
    const reach = Math.max(distance(values[count - 1]), Math.abs(centre));
    if (reach && distance(values[count]) > OUTLIER_GAP * reach) break;
  }
  const usual = values.slice(0, count);
  return [Math.min(...usual), Math.max(...usual)];
}

const LINEAR_SCALE = { range: (plot) => uPlot.rangeNum(...usualRange(plot), 0.1, true) };
// The defaults of uPlot span whole powers of ten, which would flatten a loss that falls from 3 to 2.
const LOG_SCALE = {
  distr: 3,
  range(plot) {
    const [low, high] = usualRange(plot);
    return [low / 1.06, high * 1.06];
  },
};
const LOG_AXIS = {
  filter: (_, ticks) => ticks,
  splits(plot, index, low, high) {
    const ratio = high / low, digits = ratio > 8 ? 1 : ratio > 1.5 ? 2 : 3;
    const ticks = [0.05, 0.275, 0.5, 0.725, 0.95].map((at) => Number((low * ratio ** at).toPrecision(digits)));
    return [...new Set(ticks)].filter((tick) => tick >= low && tick <= high);
  },
};

// The axis is linear for a reward, and for a loss that is zero or negative.
function isLossLogarithmic(data, hasLoss) {
  const box = document.getElementById("log-loss");
  const isPossible = hasLoss && !data.reward && ![...data.loss, ...data.train_loss].some((value) => value != null && value <= 0);
  box.parentElement.hidden = !isPossible;
  return box.checked && isPossible;
}

function create(element, format, lines, isLog, onSelect) {
  const hasAccuracy = lines.some(([key]) => key === "accuracy");
  const scaleOf = (key) => (lines.length > 1 && SIDE_SCALES[key]) || "y"; // a lone line has the main axis
  const hasMetric = lines.some(([key]) => scaleOf(key) === "metric");
  const series = lines.map(([key, label, name]) => ({
    label,
    stroke: colour(name),
    width: 1.75,
    spanGaps: true,
    points: { show: (plot) => plot.data[0].length < 25, size: 4, fill: colour(name) },
    scale: scaleOf(key),
    value: legendValue(key === "accuracy" ? percent : format),
  }));
  const select = (plot) => {
    const { left, width } = plot.select;
    if (width < 4) return;
    const [first, last] = [left, left + width].map((x) => plot.posToVal(x, "x"));
    plot.setSelect({ width: 0, height: 0 }, false);
    onSelect(Math.max(0, Math.floor(first)), Math.max(0, Math.ceil(last)));
  };
  const fromZero = (_, low, high) => [Math.min(0, low ?? 0), 1.08 * high || 1];
  return new uPlot({
    width: element.clientWidth,
    height: HEIGHT,
    cursor: { y: false, drag: { setScale: false }, sync: { key: "rounds", filters: { pub: (type) => !/down|up/.test(type) } } },
    legend: { markers: { width: 0, fill: (plot, index) => plot.series[index].stroke?.(plot, index) } },
    scales: { x: { time: false }, y: isLog ? LOG_SCALE : format === short ? LINEAR_SCALE : { range: fromZero }, share: { range: [0, 1] } },
    axes: [
      axis((round) => round.toLocaleString("en"), { size: 24, incrs: ROUND_STEPS, grid: { show: false } }),
      axis(format, isLog ? LOG_AXIS : format === bytes ? { incrs: BYTE_STEPS } : {}),
      ...(hasAccuracy ? [axis(percent, { scale: "share", side: 1, size: 46, grid: { show: false } })] : []),
      ...(hasMetric ? [axis(short, { scale: "metric", side: 1, grid: { show: false } })] : []),
    ],
    series: [{ label: "round", value: legendValue((round) => Math.round(round).toLocaleString("en")) }, ...series],
    hooks: { setSelect: [select] },
  }, [[], ...lines.map(() => [])], element);
}

export function drawCharts(data, metric, onSelect) {
  const has = (key) => data[key].some((value) => value != null);
  const showsMetric = has("metric") && !has("accuracy");
  const hasLoss = has("loss") || has("train_loss");
  const title = data.reward ? "Reward" : "Loss";
  document.getElementById("loss-title").textContent = !showsMetric ? title : hasLoss ? `${title} and ${metric}` : metric;
  for (const [id, [format, all]] of Object.entries(data.reward ? REWARD_CHARTS : CHARTS)) {
    const element = document.getElementById(id);
    const lines = all.filter(([key]) => has(key));
    if (id === "loss" && showsMetric) lines.push(["metric", metric, "c2"]);
    const isLog = id === "loss" && isLossLogarithmic(data, hasLoss);
    element.dataset.scale = isLog ? "log" : "linear";
    const look = JSON.stringify([lines, isLog, colour("ink"), element.clientWidth]);
    element.classList.toggle("empty", !lines.length);
    if (plots.get(id)?.look !== look) {
      plots.get(id)?.plot.destroy();
      plots.set(id, { look, plot: create(element, format, lines, isLog, onSelect) });
    }
    plots.get(id).plot.setData([data.round, ...lines.map(([key]) => data[key])]);
  }
}
