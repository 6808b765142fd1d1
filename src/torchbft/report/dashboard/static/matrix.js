// The member-by-round matrix, on a canvas. Names and reasons come from peers: they are only ever text.
import { colour } from "./charts.js";

const MIN_CELL = 4, MAX_CELL = 44, MIN_COLUMNS = 50, FEW_MEMBERS = 20;
const HINT = "Point at a cell for its reason. Click a cell of several rounds to zoom in.";
const byId = (id) => document.getElementById(id);
const canvas = document.querySelector("#cells canvas");
const toneColour = (tone) => colour(tone === "bad" ? "bad-bg" : tone);
const decode = (text) => Uint8Array.from(atob(text), (char) => char.charCodeAt(0));
let matrix = { columns: [], rows: [], styles: [] }, rows = [], width = 0, height = 0;
let selected = null, asked = 0;

export const columnsThatFit = () => Math.max(MIN_COLUMNS, Math.floor(byId("cells").clientWidth / MIN_CELL));

function element(tag, text) {
  const created = document.createElement(tag);
  created.textContent = text;
  return created;
}

function paint(context) {
  const fills = matrix.styles.map((style) => toneColour(style.tone));
  const pale = colour("ok-bg"), panel = colour("panel"), gap = width >= 12 ? 2 : 1;
  Object.assign(context, { font: "600 11px system-ui, sans-serif", textAlign: "center", textBaseline: "middle" });
  rows.forEach((row, y) => row.styles.forEach((index, x) => {
    const style = matrix.styles[index];
    if (style.tone === "none") return;
    const left = Math.round(x * width), top = y * height;
    const across = Math.round((x + 1) * width) - left - gap, down = height - 2;
    const filled = ["ok", "bad"].includes(style.tone) ? down : Math.max(3, Math.round(down * row.shares[x] / 255));
    context.fillStyle = pale;
    context.fillRect(left, top, across, down);
    context.globalAlpha = style.tone === "ok" ? 0.42 : 1;
    context.fillStyle = fills[index];
    context.fillRect(left, top + down - filled, across, filled);
    context.globalAlpha = 1;
    if (style.tone !== "ok" && filled === down && across >= 11) {
      context.fillStyle = panel;
      context.fillText(style.glyph, left + across / 2, top + down / 2 + 1);
    }
  }));
}

function drawRuler() {
  const every = [1, 2, 5, 10, 20].find((columns) => columns * width >= 60);
  byId("ruler").replaceChildren(...matrix.columns.flatMap(([first], x) => {
    if (x % every) return [];
    const label = element("span", first.toLocaleString("en"));
    label.style.left = `${x * width}px`;
    return [label];
  }));
}

function drawLegend() {
  const used = new Set(matrix.rows.flatMap((row) => [...new Set(row.styles)]));
  byId("legend").replaceChildren(...matrix.styles.flatMap((style, index) => {
    if (!used.has(index) || style.tone === "none") return [];
    const item = element("li", `${style.label}: ${style.meaning.split(", since")[0]}`);
    const mark = element("b", style.tone === "ok" ? "" : style.glyph);
    Object.assign(mark.style, { background: toneColour(style.tone), opacity: style.tone === "ok" ? 0.5 : 1 });
    item.title = style.meaning;
    item.prepend(mark);
    return [item];
  }));
}

function draw() {
  const wanted = byId("filter").value.trim().toLowerCase();
  rows = matrix.rows.filter((row) => row.name.toLowerCase().includes(wanted));
  if (byId("worst-first").checked) rows.sort((a, b) => b.worst - a.worst || b.excluded - a.excluded);
  const longest = Math.max(4, ...matrix.rows.map((row) => row.name.length));
  height = rows.length > FEW_MEMBERS ? 14 : 22;
  byId("matrix").style.setProperty("--row", `${height}px`);
  byId("matrix").style.setProperty("--names", `min(${Math.min(longest, 32) + 1}ch, 25%)`);
  const room = byId("cells").clientWidth, scale = Math.min(devicePixelRatio, 2);
  width = Math.min(MAX_CELL, room / Math.max(matrix.columns.length, 1));
  Object.assign(canvas, { width: room * scale, height: rows.length * height * scale });
  Object.assign(canvas.style, { width: "100%", height: `${rows.length * height}px` });
  const context = canvas.getContext("2d");
  context.scale(scale, scale);
  paint(context);
  byId("names").replaceChildren(...rows.map((row) => element("li", row.name)));
  byId("reasons").replaceChildren(...rows.map((row) => Object.assign(element("li", row.note), { title: row.note })));
  drawRuler();
  drawLegend();
  select(selected);
}

async function select(cell) {
  const row = rows[cell?.y], column = matrix.columns[cell?.x], request = ++asked;
  selected = row && column ? cell : null;
  byId("cursor").hidden = !selected;
  if (!selected) {
    byId("details").textContent = matrix.columns.length ? HINT : "No round has ended yet.";
    return;
  }
  const box = { left: cell.x * width, top: cell.y * height, width: width - 1, height: height - 2 };
  for (const [side, pixels] of Object.entries(box)) byId("cursor").style[side] = `${pixels}px`;
  const [first, last] = column, query = new URLSearchParams({ member: row.name, first, last });
  const lines = await fetch(`cell?${query}`).then((reply) => reply.json()).catch(() => []);
  const when = first === last ? `round ${first}` : `rounds ${first}–${last}`;
  if (request === asked) byId("details").textContent = `${row.name}, ${when}: ${lines.join(" · ")}`;
}

export function drawMatrix(data) {
  const decoded = data.rows.map((row) => ({ ...row, styles: decode(row.styles), shares: decode(row.shares) }));
  if (data.rows.length > FEW_MEMBERS && !matrix.rows.length) byId("worst-first").checked = true;
  matrix = { ...data, rows: decoded };
  draw();
}

export function listenToMatrix(onSelect) {
  const at = (event) => ({ x: Math.floor(event.offsetX / width), y: Math.floor(event.offsetY / height) });
  const zoom = (cell) => {
    const [first, last] = matrix.columns[cell?.x] ?? [];
    if (first !== last) onSelect(first, last);
  };
  canvas.addEventListener("pointermove", (event) => {
    const cell = at(event);
    if (cell.x !== selected?.x || cell.y !== selected?.y) select(cell);
  });
  canvas.addEventListener("click", (event) => { select(at(event)); zoom(at(event)); });
  canvas.addEventListener("focus", () => select(selected ?? { x: 0, y: 0 }));
  canvas.addEventListener("keydown", (event) => {
    if (event.key === "Enter") zoom(selected);
    const move = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
    if (!move || !selected) return;
    event.preventDefault();
    const next = { x: selected.x + move[0], y: selected.y + move[1] };
    if (rows[next.y] && matrix.columns[next.x]) select(next);
    byId("cursor").scrollIntoView({ block: "nearest" });
  });
  for (const id of ["filter", "worst-first"]) byId(id).addEventListener("input", draw);
}
