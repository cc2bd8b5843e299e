// Places boxes in columns, so that arrows lead from left to right wherever there is no cycle. No I/O.
//
// This is Sugiyama's method with one addition: the boxes of a group stay together, in a frame. Each box takes a cell of
// its column. An arrow that crosses a column takes a thin cell in it, so it never passes behind a box.

const BOX = { width: 156, height: 46 };
const COLUMN_GAP = 68;
const ROW_GAP = 12;
const FRAME = { padding: 10, title: 26, gap: 14 };
const MARGIN = 24;
const PORT_GAP = 10; // between the arrows at one side of a box
const IDLE_COLUMNS = 5;
const IDLE_ROWS = 4; // boxes without arrows start a new column at this height
const SWEEPS = 4;
const OPEN = ""; // the invisible frame of the thin cells that lie in no other

const leftOf = (column) => MARGIN + column * (BOX.width + COLUMN_GAP);
const heightOf = (cells) => cells.reduce((sum, cell) => sum + cell.height + ROW_GAP, -ROW_GAP);

/** Put each cell to the right of its callers. An arrow that closes a cycle does not count. */
function assignColumns(cells, links, first) {
  const outgoing = Map.groupBy(links, (link) => link.from);
  const called = new Set(links.map((link) => link.to));
  const seen = new Set();
  const order = [];
  const visit = (cell) => {
    if (seen.has(cell)) return;
    seen.add(cell);
    for (const link of outgoing.get(cell) ?? []) visit(link.to);
    order.unshift(cell);
  };
  // A cycle is cut where it returns to the box through which its calls come in.
  const entries = cells.filter((cell) => cell.isEntered || !called.has(cell));
  for (const cell of [...entries, ...cells]) visit(cell);

  for (const cell of cells) cell.column = first;
  for (const [place, cell] of order.entries()) {
    const later = (outgoing.get(cell) ?? []).filter((link) => order.indexOf(link.to) > place);
    for (const { to } of later) to.column = Math.max(to.column, cell.column + 1);
  }
}

/** Put the cells without arrows into the emptiest columns of their group. */
function spreadIdle(group, first, linked) {
  const placed = group.filter((cell) => linked.has(cell));
  const columns = placed.length ? [...new Set(placed.map((cell) => cell.column))].sort((a, b) => a - b) : [first];
  const sizeOf = (column) => placed.filter((cell) => cell.column === column).length;
  for (const cell of group.filter((each) => !linked.has(each))) {
    const isFull = columns.every((column) => sizeOf(column) >= IDLE_ROWS);
    if (isFull && columns.length < IDLE_COLUMNS) columns.push(columns.at(-1) + 1);
    cell.column = columns.reduce((best, column) => (sizeOf(column) < sizeOf(best) ? column : best));
    placed.push(cell);
  }
}

/** Return the cells that a link passes, with both ends. Links of one style to one box share their thin cells. */
function routeOf({ from, to, style }, frames, passages) {
  const step = Math.sign(to.column - from.column);
  const route = [from];
  for (let column = from.column + step; column !== to.column; column += step) {
    const covers = ({ first, last }) => first <= column && column <= last;
    const frame = [to.group, from.group].map((group) => frames.get(group)).find(covers) ?? frames.get(OPEN);
    const key = JSON.stringify([frame.key, column, to.key, style]);
    if (!passages.has(key)) {
      passages.set(key, { column, height: 0, sources: new Set(), targets: new Set() });
      frame.cells.push(passages.get(key));
    }
    route.push(passages.get(key));
  }
  return [...route, to];
}

/** Give each frame the highest free place in its columns, and each cell its `y`, which is that of its center. */
function stack(frames) {
  const bottoms = [];
  for (const frame of frames) {
    const columns = Map.groupBy(frame.cells, (cell) => cell.column);
    const used = [...columns.keys()];
    const [first, last] = [Math.min(...used), Math.max(...used)];
    const inner = Math.max(...[...columns.values()].map(heightOf));
    frame.y = Math.max(FRAME.gap, ...bottoms.slice(first, last + 1).filter(Boolean));
    const [above, below] = frame.key === OPEN ? [0, 0] : [FRAME.title, FRAME.padding];
    frame.height = above + inner + below;
    for (let column = first; column <= last; column++) bottoms[column] = frame.y + frame.height + FRAME.gap;
    for (const cells of columns.values()) {
      let top = frame.y + above + (inner - heightOf(cells)) / 2;
      for (const cell of cells) {
        cell.y = top + cell.height / 2;
        top += cell.height + ROW_GAP;
      }
    }
  }
}

/** Move each cell toward its neighbors, one column after the other, which removes most crossings. */
function untangle(frames, columnCount) {
  const pullOf = ({ sources, targets, isLast }) => {
    const neighbors = [...sources, ...targets];
    return neighbors.length && !isLast ? neighbors.reduce((sum, each) => sum + each.y, 0) / neighbors.length : Number.MAX_VALUE;
  };
  for (let step = 0; step < SWEEPS * columnCount; step++) {
    for (const frame of frames) {
      const moved = frame.cells.filter((cell) => cell.column === step % columnCount);
      frame.cells = [...frame.cells.filter((cell) => !moved.includes(cell)), ...moved.sort((a, b) => pullOf(a) - pullOf(b))];
    }
    stack(frames);
  }
}

/** Return the point at which the arrow from or to `other` meets a cell. The arrows of a box are spread along its sides. */
function portOf(cell, other, isOutgoing) {
  const isRight = (each) => each.column > cell.column;
  const x = leftOf(cell.column) + (isRight(other) ? BOX.width : 0);
  if (!cell.height) return { x, y: cell.y };
  const endsOf = (others, leaves) => [...others].filter((each) => isRight(each) === isRight(other)).map((each) => ({ each, leaves }));
  // Of two opposite arrows, the one that leads to the right is the upper one at both ends.
  const [rightward, leftward] = isRight(other) ? [endsOf(cell.targets, true), endsOf(cell.sources, false)] : [endsOf(cell.sources, false), endsOf(cell.targets, true)];
  const ends = [...rightward, ...leftward].sort((a, b) => a.each.y - b.each.y);
  const place = ends.findIndex(({ each, leaves }) => each === other && leaves === isOutgoing);
  const gap = Math.min(PORT_GAP, (BOX.height - PORT_GAP) / ends.length);
  return { x, y: cell.y + gap * (place - (ends.length - 1) / 2) };
}

/** Center the left side, the middle and the right side on the highest of them, and return its height. */
function center(frames) {
  const blocks = [...Map.groupBy(frames, (frame) => frame.side).values()];
  const bottomOf = (block) => Math.max(0, ...block.map((frame) => frame.y + frame.height));
  const height = bottomOf(frames);
  for (const block of blocks) {
    const shift = (height - bottomOf(block)) / 2;
    for (const each of block.flatMap((frame) => [frame, ...frame.cells])) each.y += shift;
  }
  return height;
}

/**
 * Return the `width` and `height` of the drawing, and the places of its `frames`, `boxes` and `arrows`.
 *
 * A box has a `key` and a `group`. With the `side` "left" or "right", it goes into the first or the last column, and with
 * `isLast` to the bottom of its frame. A link has a `style`, and the keys of two different boxes in `from` and `to`.
 * Its arrow has one pair of points for each gap between columns.
 */
export function layOut(boxes, links) {
  const cells = new Map(boxes.map((box) => [box.key, { ...box, height: BOX.height, sources: new Set(), targets: new Set() }]));
  const joined = links.map((link) => ({ ...link, from: cells.get(link.from), to: cells.get(link.to) }));
  const { left = [], middle = [], right = [] } = Object.groupBy(cells.values(), (cell) => cell.side ?? "middle");
  const first = left.length ? 1 : 0;
  for (const { from, to } of joined) to.isEntered ||= from.side === "left";
  assignColumns(middle, joined.filter(({ from, to }) => !from.side && !to.side), first);
  const linked = new Set(joined.flatMap(({ from, to }) => [from, to]));
  for (const group of Map.groupBy(middle, (cell) => cell.group).values()) spreadIdle(group, first, linked);
  const last = Math.max(first, ...middle.map((cell) => cell.column)) + (right.length ? 1 : 0);
  for (const cell of left) cell.column = 0;
  for (const cell of right) cell.column = last;

  const frames = new Map([...Map.groupBy(cells.values(), (cell) => cell.group)].map(([key, members]) => {
    const columns = members.map((cell) => cell.column);
    return [key, { key, side: members[0].side, cells: members, first: Math.min(...columns), last: Math.max(...columns) }];
  }));
  const visible = [...frames.values()];
  const open = { key: OPEN, cells: [] };
  frames.set(OPEN, open);
  const passages = new Map();
  const hops = joined.map((link) => {
    const route = routeOf(link, frames, passages);
    return route.slice(1).map((cell, place) => [route[place], cell]);
  });
  for (const [from, to] of hops.flat()) {
    from.targets.add(to);
    to.sources.add(from);
  }
  const stacked = open.cells.length ? [open, ...visible] : visible;
  stack(stacked);
  untangle(stacked, last + 1);
  const bottom = center(stacked);

  return {
    width: leftOf(last) + BOX.width + MARGIN,
    height: bottom + FRAME.gap,
    frames: visible.map(({ key, first: from, last: to, y, height }) =>
      ({ key, x: leftOf(from) - FRAME.padding, y, width: leftOf(to) - leftOf(from) + BOX.width + 2 * FRAME.padding, height })),
    boxes: new Map([...cells].map(([key, cell]) => [key, { x: leftOf(cell.column), y: cell.y - BOX.height / 2, ...BOX }])),
    arrows: hops.map((pairs) => pairs.map(([from, to]) => [portOf(from, to, true), portOf(to, from, false)])),
  };
}
