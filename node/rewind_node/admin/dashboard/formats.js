// Numbers, sizes, times and names as text.

export const UNKNOWN = "–";
const CONTROL_CHARACTERS = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g; // control and bidi characters
export const TIME_UNITS = [[86400, "d"], [3600, "h"], [60, "min"]];

export const sum = values => values.reduce((all, value) => all + (value ?? 0), 0);
export const number = value => value == null ? UNKNOWN : value.toLocaleString("en");
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const atLeast = (text, isWhole) => isWhole || text === UNKNOWN ? text : `≥\u00a0${text}`; // a sum that lacks a part
export const hex = (value, digits) => value.toString(16).padStart(digits, "0");
export const visible = text => text.replace(CONTROL_CHARACTERS, character => `\\u${hex(character.charCodeAt(0), 4)}`);
export const milliseconds = value => `${number(+value.toPrecision(2))} ms`;
export const localTime = time => new Date(time).toLocaleString("sv"); // ISO format, in the browser's time zone

// Rounds as `format_bytes` does for the commands.
export function bytes(count) {
  if (count == null) return UNKNOWN;
  if (count < 1e3) return `${count} B`;
  if (count <= 999e3) return `${Math.ceil(count / 1e3)} kB`;
  if (count < 1e9) return `${Math.ceil(count / 1e6)} MB`;
  return `${count < 100e9 ? (count / 1e9).toFixed(1) : number(Math.round(count / 1e9))} GB`;
}

export function duration(seconds) {
  const [size, unit] = TIME_UNITS.find(([size]) => seconds >= size) ?? [1, "s"];
  return `${number(Math.floor(seconds / size))} ${unit}`;
}
