// Ranks the results of a search. Sphinx gives a page its best score as soon as one word of the query is in one of its
// headings, so dozens of pages tie for "personalized model". The numbers are those that Sphinx uses without this file.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
  score: ([page, title, , , score]) => {
    const words = (new URLSearchParams(location.search).get("q") || "").toLowerCase().split(/\s+/);
    const hasAllWords = words.every((word) => title.toLowerCase().includes(word.replace(/s$/, "")));
    const isGuide = /^docs\/(how-to|explanation)\//.test(page);
    return score + (hasAllWords ? 5 : 0) + (isGuide ? 1 : 0);
  },
};
