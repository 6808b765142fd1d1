// Follows the server's events: swaps in the panels that changed, then reloads the visible rounds.
import { drawCharts, seconds } from "./charts.js";
import { columnsThatFit, drawMatrix, listenToMatrix } from "./matrix.js";

const LATEST = 50, QUIET_SECONDS = 30;
const byId = (id) => document.getElementById(id);
const shown = new Map();
let range = {}, isLoading = false, isStale = false, times = {}, shownRun;

// The server has escaped all text in this markup, and the page's policy forbids inline scripts.
function showPanels(html) {
  const parsed = document.createElement("template");
  parsed.innerHTML = html;
  for (const panel of document.querySelectorAll("[data-panel]")) {
    const name = panel.dataset.panel, markup = parsed.content.getElementById(name)?.innerHTML.trim() ?? "";
    (panel.closest(".question") ?? panel).hidden = !markup;
    if (shown.get(name) === markup) continue;
    shown.set(name, markup);
    const parts = () => [...panel.querySelectorAll(".wide, details")];
    const before = parts().map(({ open, scrollTop, scrollLeft }) => ({ open, scrollTop, scrollLeft }));
    panel.innerHTML = markup;
    parts().forEach((part, index) => Object.assign(part, before[index]));
  }
  document.title = `${document.querySelector("h1").textContent} – torchbft`;
}

function showClock() {
  const passed = (performance.now() - times.at) / 1000, parts = [];
  const left = times.seconds_left - passed, quiet = times.seconds_quiet + passed;
  if (times.seconds_left != null && left > 0) parts.push(`times out in ${seconds(Math.ceil(left))}`);
  if (times.seconds_quiet != null && quiet > QUIET_SECONDS) {
    parts.push(`no node has written anything for ${seconds(Math.round(quiet))}`);
  }
  byId("clock").textContent = parts.join("; ");
}

function showConnection(text, kind) {
  Object.assign(byId("connection"), { textContent: text, className: `pill ${kind}` });
}

// At most one request is in flight. Whatever changes meanwhile causes one more.
async function loadRounds() {
  isStale = true;
  if (isLoading) return;
  isLoading = true;
  try {
    while (isStale) {
      isStale = false;
      const query = new URLSearchParams({ ...range, columns: columnsThatFit() });
      const data = await fetch(`rounds?${query}`).then((reply) => reply.json()).catch(() => null);
      if (!data) return;
      const columns = data.matrix.columns, ends = [columns[0]?.[0], columns.at(-1)?.[1]];
      const text = `Rounds ${ends.map((round) => round?.toLocaleString("en")).join(" to ")}.`;
      byId("range").textContent = columns.length ? `${text} Drag over a chart to zoom in.` : "";
      drawCharts(data.series, data.metric, zoom);
      drawMatrix(data.matrix);
    }
  } finally {
    isLoading = false;
  }
}

function setRange(chosen, button) {
  range = chosen;
  for (const id of ["all", "latest"]) byId(id).setAttribute("aria-pressed", id === button);
  loadRounds();
}

const zoom = (first, last) => setRange({ first, last });

listenToMatrix(zoom);
byId("all").addEventListener("click", () => setRange({}, "all"));
byId("latest").addEventListener("click", () => setRange({ latest: LATEST }, "latest"));
byId("log-loss").addEventListener("input", loadRounds);
for (const button of document.querySelectorAll(".question > button")) {
  button.addEventListener("click", () => {
    const isOpen = button.parentElement.classList.toggle("open");
    button.setAttribute("aria-expanded", isOpen);
    button.textContent = isOpen ? "Less" : "Details";
  });
}
let resizing;
addEventListener("resize", () => {
  clearTimeout(resizing);
  resizing = setTimeout(loadRounds, 200);
});
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", loadRounds);
setInterval(showClock, 500);

const events = new EventSource("events");
events.addEventListener("error", () => {
  times = {};
  document.body.classList.add("outdated");
  showConnection("disconnected", "lost");
});
events.addEventListener("message", (event) => {
  const { panels, run, ...rest } = JSON.parse(event.data);
  if (run !== shownRun) setRange({}, "all");
  shownRun = run;
  document.body.classList.remove("outdated");
  times = { ...rest, at: performance.now() };
  showPanels(panels);
  showClock();
  showConnection("connected", "live");
  loadRounds();
});
