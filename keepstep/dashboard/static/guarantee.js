// The job's share of failures that cost no progress, as `keepstep guarantee report` counts it.

import { h } from "./dom.js";
import { badge, counted, number, outdated, percent, tiles } from "./format.js";

export function guarantee(answer, error) {
  const report = answer?.report;
  if (!report) return [h("h2", null, "Guarantee"), h("p.faint", null, answer?.hint), outdated(error)];
  const { total, terms, gpu_time } = report;
  const rate = total.rate_of_supported;
  const met = rate >= terms.target;
  const unsupported = total.failures - total.supported_failures;
  const resolved = `${number(total.resolved_supported)} of ${counted(total.supported_failures, "failure")}`;
  const verdict = `${met ? "meets" : "below"} the ${Number((100 * terms.target).toPrecision(10))}% target`;
  const stalled = `stalled for ${report.stalled_s.toFixed(1)} s${answer.incident_open ? " before the open incident" : ""}`;
  return [
    h("h2", null, "Guarantee ", report.provisional && h("small", null, "provisional until the job ends")),
    tiles([
      ["no progress lost", percent(rate), rate == null ? "no failure counted" : [`in ${resolved} `, badge(met ? "good" : "bad", verdict)]],
      ["steps lost", number(report.steps_lost), `${report.at_most ? "at most; " : ""}${number(report.steps_recomputed)} retried`],
      ["GPU time kept", percent(gpu_time.kept), `${gpu_time.at_least ? "at least; " : ""}${stalled}`],
    ]),
    answer.incident_open && h("p.faint", null, "The open incident is counted when it ends."),
    unsupported > 0 && h("p.faint", null, `The rate leaves out ${counted(unsupported, "unsupported failure")}. With them it is ${percent(total.rate_of_all)}.`),
    report.unverified > 0 && h("p.faint", null, `Not verified to be bit-exact: ${number(report.unverified)} of the recoveries.`),
    outdated(error),
  ];
}
