import hooks from "eslint-plugin-react-hooks";
import typescript from "typescript-eslint";

const markup = "/^(innerHTML|outerHTML|insertAdjacentHTML|dangerouslySetInnerHTML)$/";

export default typescript.config(
  { ignores: ["dist", "src/api/schema.d.ts"] },
  typescript.configs.strictTypeChecked,
  {
    languageOptions: { parserOptions: { projectService: true } },
    plugins: { "react-hooks": hooks },
    rules: {
      "react-hooks/rules-of-hooks": "error",
      "react-hooks/exhaustive-deps": "error",
      "@typescript-eslint/no-confusing-void-expression": ["error", { ignoreArrowShorthand: true }],
      "@typescript-eslint/restrict-template-expressions": ["error", { allowNumber: true }],
      "eqeqeq": "error",
      "max-lines": ["error", 500],
      "max-lines-per-function": ["error", 70],
      "no-restricted-syntax": [
        "error",
        { selector: `:matches(Identifier, JSXIdentifier)[name=${markup}]`, message: "Users' text stays text." },
        { selector: "JSXAttribute[name.name='style']", message: "Use a class: the CSP allows no inline style." },
      ],
    },
  },
  { files: ["*.js"], extends: [typescript.configs.disableTypeChecked] },
);
