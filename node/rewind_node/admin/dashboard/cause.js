// An event's cause. The node has checked it, and only one that the node has found is a link.

import {addressOf} from "./address.js";
import {element, link, named} from "./elements.js";

const CAUSE_REMARKS = { // by the cause's `state`
  unsure: "unsure: this ID may also mean an event of another context, or one that is gone",
  unknown: "no event is known to have this ID",
  gone: "deleted, expired, or in another cluster",
  elsewhere: "in a context that is deleted, or that you may not read",
  unreachable: "out of reach now",
};

// Returns the elements for the cause of an event of the context `own`.
export function causeParts({id, state, context, stream, version, time}, own) {
  const remark = CAUSE_REMARKS[state];
  return [
    stream ? link(addressOf({context, stream, version, time}), "", named(id)) : named(id),
    ...stream && context !== own ? [` in ${context}`] : [],
    ...remark ? [element("span", state === "unsure" ? "unsure" : "quiet", ` (${remark})`)] : []];
}
