// The command's answers, as far as the overview reads them. Only the type checker loads this file.

/** @typedef {'ok' | 'warning' | 'unknown' | 'failing'} Verdict */

/**
 * `Link` in link.rs.
 * @typedef {object} Link
 * @property {string[]} paths
 * @property {'all' | 'some' | 'none' | null} encrypted
 * @property {number | null} roundTripMs
 * @property {number | null} lossPercent
 * @property {number} answered
 * @property {number} unanswered
 */

/**
 * `Place` in topology.rs.
 * @typedef {object} Place
 * @property {string} id
 * @property {'own' | 'peer' | 'vms'} kind
 * @property {string} name
 * @property {number} size
 * @property {string[]} vms
 * @property {Link} link
 * @property {Verdict} verdict
 * @property {number[]} problems
 * @property {number[]} possibleProblems
 */

/**
 * A condition. A note about the list itself has no optional field.
 * @typedef {object} Problem
 * @property {'error' | 'warning'} level
 * @property {string} text
 * @property {string} remedy
 * @property {string} [code]
 * @property {string} [severity]
 * @property {string} [object]
 * @property {string} [cause]
 * @property {boolean} [pending]
 * @property {number | null} [sinceUnixMs]
 * @property {string[]} [nodes]
 * @property {number} [nodesTotal]
 * @property {string[]} [consequences]
 * @property {number} [partOf] The index of the problem whose entry includes this one.
 */

/**
 * `/api/mesh`.
 * @typedef {object} Mesh
 * @property {string} headline
 * @property {Place[]} places
 * @property {Problem[]} problems
 * @property {{ verdict: Verdict, quorum: boolean }} status
 * @property {{ rows: { namespace: string, name: string, here: boolean, global: boolean }[] } | null} services
 */

/** @typedef {{ cluster: string, node: string, used: boolean, sharePercent: number | null, why: string }} Backend */

/**
 * `/api/service`, or why it has failed.
 * @typedef {{ service: { backends: Backend[], askedNodes: string[] } } | { error: string }} ServiceAnswer
 */

export {};
