// Places boxes in columns, so that arrows lead from left to right wherever there is no cycle. No I/O.
//
// This is Sugiyama's method with one addition: the boxes of a group stay together, in a frame. An arrow that crosses a
// column takes a thin slot in it, so it never passes behind a box.

const BOX = { width: 156, height: 46 };
const COLUMN_GAP = 68;
const ROW_GAP = 12;
const FRAME = { padding: 10, title: 26, gap: 14 };
const MARGIN = 24;
const PORT_GAP = 10; // between the arrows at one side of a box
const IDLE_COLUMNS = 5;
const IDLE_ROWS = 4; // boxes without arrows start a new column at this height
const SWEEPS = 4;
const OPEN = ""; // the invisible frame of the thin slots that lie in no other

const leftOf = (column) => MARGIN + column * (BOX.width + COLUMN_GAP);
const heightOf = (slots) => slots.reduce((sum, slot) => sum + slot.height + ROW_GAP, -ROW_GAP);

/** Put each slot to the right of its callers. An arrow that closes a cycle does not count. */
function assignColumns(slots, links, first) {
  const outgoing = Map.groupBy(links, (link) => link.from);
  const called = new Set(links.map((link) => link.to));
  const seen = new Set();
  const order = [];
  const visit = (slot) => {
    if (seen.has(slot)) return;
    seen.add(slot);
    for (const link of outgoing.get(slot) ?? []) visit(link.to);
    order.unshift(slot);
  };
  // A cycle is cut where it returns to the box through which its calls come in.
  const entries = slots.filter((slot) => slot.isEntered || !called.has(slot));
  for (const slot of [...entries, ...slots]) visit(slot);

  for (const slot of slots) slot.column = first;
  for (const [place, slot] of order.entries()) {
    const later = (outgoing.get(slot) ?? []).filter((link) => order.indexOf(link.to) > place);
    for (const { to } of later) to.column = Math.max(to.column, slot.column + 1);
  }
}

/** Put the slots without arrows into the emptiest columns of their group. */
function spreadIdle(group, first, linked) {
  const placed = group.filter((slot) => linked.has(slot));
  const columns = placed.length ? [...new Set(placed.map((slot) => slot.column))].sort((a, b) => a - b) : [first];
  const sizeOf = (column) => placed.filter((slot) => slot.column === column).length;
  for (const slot of group.filter((each) => !linked.has(each))) {
    const isFull = columns.every((column) => sizeOf(column) >= IDLE_ROWS);
    if (isFull && columns.length < IDLE_COLUMNS) columns.push(columns.at(-1) + 1);
    slot.column = columns.reduce((best, column) => (sizeOf(column) < sizeOf(best) ? column : best));
    placed.push(slot);
  }
}

/** Return the slots that a link passes, with both ends. Links of one style to one box share their thin slots. */
function routeOf({ from, to, style }, frames, passages) {
  const step = Math.sign(to.column - from.column);
  const route = [from];
  for (let column = from.column + step; column !== to.column; column += step) {
    const covers = ({ first, last }) => first <= column && column <= last;
    const frame = [to.group, from.group].map((group) => frames.get(group)).find(covers) ?? frames.get(OPEN);
    const key = JSON.stringify([frame.key, column, to.key, style]);
    if (!passages.has(key)) {
      passages.set(key, { column, height: 0, sources: new Set(), targets: new Set() });
      frame.slots.push(passages.get(key));
    }
    route.push(passages.get(key));
  }
  return [...route, to];
}

/** Give each frame the highest free place in its columns, and each slot its `y`, which is that of its center. */
function stack(frames) {
  const bottoms = [];
  for (const frame of frames) {
    const columns = Map.groupBy(frame.slots, (slot) => slot.column);
    const used = [...columns.keys()];
    const [first, last] = [Math.min(...used), Math.max(...used)];
    const inner = Math.max(...[...columns.values()].map(heightOf));
    frame.y = Math.max(FRAME.gap, ...bottoms.slice(first, last + 1).filter(Boolean));
    const [above, below] = frame.key === OPEN ? [0, 0] : [FRAME.title, FRAME.padding];
    frame.height = above + inner + below;
    for (let column = first; column <= last; column++) bottoms[column] = frame.y + frame.height + FRAME.gap;
    for (const slots of columns.values()) {
      let top = frame.y + above + (inner - heightOf(slots)) / 2;
      for (const slot of slots) {
        slot.y = top + slot.height / 2;
        top += slot.height + ROW_GAP;
      }
    }
  }
}

/** Move each slot toward its neighbors, one column after the other, which removes most crossings. */
function untangle(frames, columnCount) {
  const pullOf = ({ sources, targets, isLast }) => {
    const neighbors = [...sources, ...targets];
    return neighbors.length && !isLast ? neighbors.reduce((sum, each) => sum + each.y, 0) / neighbors.length : Number.MAX_VALUE;
  };
  for (let step = 0; step < SWEEPS * columnCount; step++) {
    for (const frame of frames) {
      const moved = frame.slots.filter((slot) => slot.column === step % columnCount);
      frame.slots = [...frame.slots.filter((slot) => !moved.includes(slot)), ...moved.sort((a, b) => pullOf(a) - pullOf(b))];
    }
    stack(frames);
  }
}

/** Return the point at which the arrow from or to `other` meets a slot. The arrows of a box are spread along its sides. */
function portOf(slot, other, isOutgoing) {
  const isRight = (each) => each.column > slot.column;
  const x = leftOf(slot.column) + (isRight(other) ? BOX.width : 0);
  if (!slot.height) return { x, y: slot.y };
  const endsOf = (others, leaves) => [...others].filter((each) => isRight(each) === isRight(other)).map((each) => ({ each, leaves }));
  // Of two opposite arrows, the one that leads to the right is the upper one at both ends.
  const [rightward, leftward] = isRight(other) ? [endsOf(slot.targets, true), endsOf(slot.sources, false)] : [endsOf(slot.sources, false), endsOf(slot.targets, true)];
  const ends = [...rightward, ...leftward].sort((a, b) => a.each.y - b.each.y);
  const place = ends.findIndex(({ each, leaves }) => each === other && leaves === isOutgoing);
  const gap = Math.min(PORT_GAP, (BOX.height - PORT_GAP) / ends.length);
  return { x, y: slot.y + gap * (place - (ends.length - 1) / 2) };
}

/** Center the left side, the middle and the right side on the highest of them, and return its height. */
function center(frames) {
  const blocks = [...Map.groupBy(frames, (frame) => frame.side).values()];
  const bottomOf = (block) => Math.max(0, ...block.map((frame) => frame.y + frame.height));
  const height = bottomOf(frames);
  for (const block of blocks) {
    const shift = (height - bottomOf(block)) / 2;
    for (const each of block.flatMap((frame) => [frame, ...frame.slots])) each.y += shift;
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
  const slots = new Map(boxes.map((box) => [box.key, { ...box, height: BOX.height, sources: new Set(), targets: new Set() }]));
  const joined = links.map((link) => ({ ...link, from: slots.get(link.from), to: slots.get(link.to) }));
  const { left = [], middle = [], right = [] } = Object.groupBy(slots.values(), (slot) => slot.side ?? "middle");
  const first = left.length ? 1 : 0;
  for (const { from, to } of joined) to.isEntered ||= from.side === "left";
  assignColumns(middle, joined.filter(({ from, to }) => !from.side && !to.side), first);
  const linked = new Set(joined.flatMap(({ from, to }) => [from, to]));
  for (const group of Map.groupBy(middle, (slot) => slot.group).values()) spreadIdle(group, first, linked);
  const last = Math.max(first, ...middle.map((slot) => slot.column)) + (right.length ? 1 : 0);
  for (const slot of left) slot.column = 0;
  for (const slot of right) slot.column = last;

  const frames = new Map([...Map.groupBy(slots.values(), (slot) => slot.group)].map(([key, members]) => {
    const columns = members.map((slot) => slot.column);
    return [key, { key, side: members[0].side, slots: members, first: Math.min(...columns), last: Math.max(...columns) }];
  }));
  const visible = [...frames.values()];
  const open = { key: OPEN, slots: [] };
  frames.set(OPEN, open);
  const passages = new Map();
  const hops = joined.map((link) => {
    const route = routeOf(link, frames, passages);
    return route.slice(1).map((slot, place) => [route[place], slot]);
  });
  for (const [from, to] of hops.flat()) {
    from.targets.add(to);
    to.sources.add(from);
  }
  const stacked = open.slots.length ? [open, ...visible] : visible;
  stack(stacked);
  untangle(stacked, last + 1);
  const bottom = center(stacked);

  return {
    width: leftOf(last) + BOX.width + MARGIN,
    height: bottom + FRAME.gap,
    frames: visible.map(({ key, first: from, last: to, y, height }) =>
      ({ key, x: leftOf(from) - FRAME.padding, y, width: leftOf(to) - leftOf(from) + BOX.width + 2 * FRAME.padding, height })),
    boxes: new Map([...slots].map(([key, slot]) => [key, { x: leftOf(slot.column), y: slot.y - BOX.height / 2, ...BOX }])),
    arrows: hops.map((pairs) => pairs.map(([from, to]) => [portOf(from, to, true), portOf(to, from, false)])),
  };
}
