// Describe elements with `h`, and update the page in place with `render`.
//
// Strings only ever become text nodes or attribute values, never markup. Elements survive an update, and with
// them the focus, the selection, scroll positions and open <details>.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path"]);
// The characters of keepstep/escaping.py. A bidirectional override could otherwise disguise a node's name.
const CONTROLS = /[\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff\ufeff]/gu;
const NAMED = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };
const rendered = new WeakMap();

/** Return `text` with its control characters written as in Python, except those in `keep`. */
export function visible(text, keep = "") {
  return String(text).replace(CONTROLS, (character) => {
    if (keep.includes(character)) return character;
    const code = character.charCodeAt(0).toString(16);
    return NAMED[character] ?? (code.length > 2 ? `\\u${code.padStart(4, "0")}` : `\\x${code.padStart(2, "0")}`);
  });
}

/**
 * Describe an element. `selector` is a tag with optional classes, such as "p.faint".
 *
 * `props` holds attributes, and optionally `key` (the identity among its siblings), `style`, `onclick` and
 * `content` (a DOM element to show instead of children).
 * Children are descriptions, strings, numbers or arrays of them. Null, booleans and "" are skipped.
 */
export function h(selector, props, ...children) {
  const [tag, ...classes] = selector.split(".");
  const { key, style, onclick, content, ...attributes } = props ?? {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return { tag, key, style, onclick, content, attributes, children };
}

/** Make the children of `parent` match the descriptions. */
export function render(parent, ...children) {
  const wanted = children.flat(Infinity).filter((one) => one != null && one !== "" && typeof one !== "boolean");
  const existing = new Map();
  for (let node = parent.lastChild; node; node = node.previousSibling) {
    const name = node.nodeType === Node.TEXT_NODE ? "" : identity(rendered.get(node) ?? { tag: "static" });
    if (!existing.has(name)) existing.set(name, []);
    existing.get(name).push(node);
  }
  const nodes = wanted.map((one) => existing.get(identity(one))?.pop() ?? create(one));
  // Remove first, so that no remaining element has to move, which would take its focus away.
  for (const unused of existing.values()) unused.forEach((node) => node.remove());
  let next = parent.firstChild;
  nodes.forEach((node, index) => {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
    if (wanted[index].tag) update(node, wanted[index]);
    else setText(node, visible(wanted[index], parent.localName === "pre" ? "\n\t" : ""));
  });
}

function identity(one) {
  return one.tag ? `${one.tag} ${one.key ?? ""}` : "";
}

function create({ tag }) {
  if (!tag) return document.createTextNode("");
  return SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
}

function setText(node, text) {
  if (node.data !== text) node.data = text;
}

function update(element, description) {
  const before = rendered.get(element) ?? { attributes: {} };
  for (const name in before.attributes) {
    if (!(name in description.attributes)) element.removeAttribute(name);
  }
  for (const name in description.attributes) {
    const value = description.attributes[name];
    if (value === before.attributes[name]) continue;
    if (value == null || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value === true ? "" : visible(value));
  }
  // The content security policy forbids style attributes, but not the style object.
  if (description.style !== before.style) element.style.cssText = description.style ?? "";
  if (description.onclick !== before.onclick) element.onclick = description.onclick ?? null;
  rendered.set(element, description);
  if (description.content) {
    if (description.content !== before.content) element.replaceChildren(description.content);
  } else if (description.children.length > 0 || element.firstChild) render(element, description.children);
}
