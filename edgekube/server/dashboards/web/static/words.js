// Functions that format numbers, times and durations for display.

import { state } from "./state.js";

const NUMBERS = new Intl.NumberFormat("en");
const WEEKDAY = new Intl.DateTimeFormat("en-GB", { weekday: "long" }), DATE = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "long" });

export const clockTime = (date) => `${date.getHours()}:${String(date.getMinutes()).padStart(2, "0")}`;
export const count = NUMBERS.format;
export const plural = (n, one, many = `${one}s`) => `${count(n)} ${n === 1 ? one : many}`;
export const when = (date) => (day(date) === clockTime(date) ? clockTime(date) : `${day(date)} ${clockTime(date)}`);
export const since = (what, date) => `${what} since ${when(date)} (${nonBreaking(duration(date))})`;

export function day(date) {
  if (isNaN(date)) return "an unknown time";
  const days = Math.round((new Date().setHours(0, 0, 0, 0) - new Date(date).setHours(0, 0, 0, 0)) / 864e5);
  return days === 0 ? clockTime(date) : days === 1 ? "yesterday" : (days > 0 && days < 7 ? WEEKDAY : DATE).format(date);
}

export function duration(from, to = state.now) {
  const minutes = Math.floor((to - from) / 6e4);
  if (minutes >= 2880) return `${Math.round(minutes / 1440)} days`;
  return [minutes >= 60 && `${Math.floor(minutes / 60)} h`, minutes % 60 > 0 && `${minutes % 60} min`].filter(Boolean).join(" ") || "under 1 min";
}

/* Put a non-breaking space between a number and its unit. */
export const nonBreaking = (text = "") => text.replace(/(\d) (?=(°C|%|[GM]i?B|[VA]|h|min)\b|%|°)/g, "$1\u00a0");

/* Return a short description of a node's status. With `long`, include the time when the problem began. */
export function sentence({ problems: [p], unschedulable }, long) {
  if (!p) return unschedulable ? "Working, but cordoned" : "Working";
  return long ? since(p.summary, p.since) : `${p.summary}, ${nonBreaking(duration(p.since).replace(/ h .*/, " h"))}`;
}
